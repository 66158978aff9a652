"""Commands for services, stacks, secrets and configs."""
