"""The table server, which hosts embedding tables and their optimizer state."""
