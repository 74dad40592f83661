"""The directory forge/NAME/: history, issues, patches and the policy as plain files."""
