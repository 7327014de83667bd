"""``gradsum plan``: estimates the step time for a number of servers."""
