# @package _global_
# FedCompass as in its paper's code, which amplifies stale updates (Li et al. 2024, arXiv 2309.14675)
defaults:
  - /strategy/fedcompass@strategy
strategy:
  first_steps: max  # a client's first task has max_steps
  latest_factor: 1.5  # time from a group's start to its deadline, divided by its expected duration
  weighting: uniform  # weights of the clients: samples or uniform
  stale_updates: amplify  # divides updates by the staleness weight; that code does so only for the polynomial
  staleness_at: aggregation  # staleness is counted when an update is used
  late_updates: latest  # a client's next update replaces a late one that still waits
