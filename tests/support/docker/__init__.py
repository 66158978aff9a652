"""Stock Docker engines, clients and swarms."""
