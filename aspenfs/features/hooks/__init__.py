"""The feature hooks: programs, webhooks and forwards that run on events."""
