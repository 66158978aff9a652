"""What the kernel should have, as values, and the plans that lead there. Pure."""
