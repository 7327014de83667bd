"""Prometheus metrics and the live page, computed from a job's status without I/O."""
