"""Each module reads and changes one part of the kernel, or one other firewall."""
