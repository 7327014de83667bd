"""The thread that owns a server's sockets."""
