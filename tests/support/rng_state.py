"""Lets ranks that are threads of one process share torch's random number generator."""

import threading

SEEDING = threading.RLock()
"""Held while a rank seeds or restores torch's generator, which all threads share."""
