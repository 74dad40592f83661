"""Access to an object store: the port, its S3 client, credentials, and the cluster's settings.

What the objects contain is the subject of `runtime/objects/`. Only `s3.py` and the modules that it imports
use botocore, and they are imported on first use.
"""
