"""``gradsum launch --failover``: another machine takes over when the coordinator's is lost."""
