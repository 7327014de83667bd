"""Changes of a running job's plan: what triggers them, how they are agreed on and distributed.

Planned changes happen at a fence (E1), and losses start a forced epoch (E2). Servers get each plan
first, so that no push precedes it.

- Probes that find nothing have a budget of the job's time. A check is charged half of its duration,
  since training continues, and a survey twice its duration. A check starts earlier if the job has
  become slower than at any previous check of all links.
- The first survey delays the start by up to a second, or by a few on a link of 60 Mbit/s or less. A
  later one may pause the job only for a part of the script's timeout. With a timeout below 20 s,
  the rates of slow links are thus less accurate. If no probe fits, a new CPU machine sums nothing.
- When relays stand by, the whole job changes its route, and not single tensors. So each slice has
  one path, and recovery needs no further rule.
- Another relay process of a site inherits the stripes of a lost one (L8). Starting a replacement
  would need a channel to another launcher, and would stall the job.
"""
