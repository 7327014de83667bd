"""``--hosts``: one command, the controller, starts the usual launcher on each machine over ssh.

ssh cannot signal a remote process, and leaves it running when the connection ends. So a *runner*
stands between ssh and each launcher. Variables, keys, output and signals are messages on ssh's
input and output, so no shell reads them. A launcher reports its coordinator and its failure on a
pipe, so nothing is read from its log.
"""
