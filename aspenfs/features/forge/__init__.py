"""The feature forge/: git repositories with issues, patches and reviews, and Pijul repositories."""
