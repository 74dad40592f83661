"""The feature topics/: ordered messages, and consumer groups that share them."""
