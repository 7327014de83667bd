"""Timelines and flight records."""
