"""The server's state machines. No I/O."""
