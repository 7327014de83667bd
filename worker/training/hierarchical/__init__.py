"""Sums in two levels: first of the ranks of a machine, then of the machines."""
