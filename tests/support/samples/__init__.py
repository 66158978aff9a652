"""Sample data and fake collaborators for unit tests."""
