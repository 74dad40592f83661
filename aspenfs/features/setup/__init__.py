"""The daemon's part of `aspen setup`: tickets that open the secrets, and certificates for HTTPS."""
