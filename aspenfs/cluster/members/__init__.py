"""The members of the cluster: joining and leaving, their health, clocks and feature levels."""
