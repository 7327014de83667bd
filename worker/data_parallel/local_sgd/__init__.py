"""Local SGD, DiLoCo and bounded staleness: ranks step locally and average parameter deltas.

Overlapping rounds rotate through several names, so a server's slot still has one open round.
"""
