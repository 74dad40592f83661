"""The feature forge/: git repositories with issues, patches and reviews.

The forge is for git only: Pijul's changes can be verified only by its own engine, for which we have found no
Python binding or Debian package.
"""
