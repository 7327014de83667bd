"""Transport: the sockets of the protocol, with explicit limits on each of them, and their keys."""
