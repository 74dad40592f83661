"""`aspen identity exposed`: what to rotate after somebody has left. It uses only audited requests."""
