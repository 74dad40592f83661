"""What a node reports about itself and its cluster: the status document, health checks, recent events and
metrics.
"""
