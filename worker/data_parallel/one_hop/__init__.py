"""All-reduces in one hop: each rank sends its whole tensor to the others, and adds locally.

All ranks add in the order of the ranks, so they get the same bits, and those that a server would.
"""
