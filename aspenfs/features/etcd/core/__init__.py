"""The messages of etcd's API, and their JSON form."""
