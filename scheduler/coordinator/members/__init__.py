"""Job membership: admission, rendezvous, member state and outgoing messages."""
