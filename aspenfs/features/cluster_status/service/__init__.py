"""The background tasks and control methods of the event stream."""
