"""What secrets need beyond their pure rules: events, reports of rights, and texts of fields."""
