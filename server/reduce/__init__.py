"""The arithmetic of sums and means."""
