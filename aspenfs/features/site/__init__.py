"""The web site on which other features show their pages: layout, sign-in and rendering."""
