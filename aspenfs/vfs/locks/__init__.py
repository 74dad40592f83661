"""The rules of file locks that members and clients share."""
