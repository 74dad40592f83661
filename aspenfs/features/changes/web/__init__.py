"""The page /changes, and the list by HTTP."""
