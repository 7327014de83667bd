"""The server's state machines. No I/O. Start with rounds.py, which does the sum."""
