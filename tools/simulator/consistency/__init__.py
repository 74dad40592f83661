"""Histories of client calls, and the checks that they are linearizable and agree with the log."""
