"""Collects the settings in force for `aspen config`. The features add theirs by their records."""
