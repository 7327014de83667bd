"""The gradsum command on a machine with two more interfaces, which are loopback addresses."""

MOCK = """
import psutil
known = psutil.net_if_addrs()
added = {f"fast{i}": [known["lo"][0]._replace(address=f"127.0.0.{2 + i}")] for i in range(2)}
psutil.net_if_addrs = lambda: known | added
from gradsum.deploy.cli.entry_point import main
raise SystemExit(main())
"""
