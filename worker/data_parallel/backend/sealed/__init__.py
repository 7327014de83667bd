"""The general path of a group that spans machines and has keys: every call travels encrypted."""
