"""Commands for containers without an image."""
