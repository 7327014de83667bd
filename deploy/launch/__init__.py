"""``gradsum launch``: starts and supervises the processes of one machine."""
