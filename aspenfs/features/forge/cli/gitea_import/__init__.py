"""`aspen forge import --gitea`: reads a repository from the API of Gitea or Forgejo."""
