"""Access to an object store: the Bucket port, its S3 client, credentials, and the cluster's settings.

The contents of the objects are defined in `chunks/objects/`. Only `s3_requests.py` and the modules that it
imports use botocore, and they are imported on first use.
"""
