"""Commands for diagnosis, the web page and the lab."""
