"""What the store records so that keys can be shown as files and folders."""
