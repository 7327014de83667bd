"""The relay, which sums the pushes of one machine's workers and forwards them to the servers.

To the workers it is a server, with an Engine that forwards completed sums. To the servers it is a
worker, with a Core that pushes them. ``relay`` connects the two.
"""
