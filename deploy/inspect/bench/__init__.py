"""``gradsum bench``: measures how fast the service sums on this machine."""
