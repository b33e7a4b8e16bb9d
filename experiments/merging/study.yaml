# One merge at the end against gossip, in three pairs with equal bytes; conf/experiment/merging.yaml has the peers.
settings: {experiment: merging}
budget: {rounds: 100}
seeds: [0, 1, 2, 3, 4]
tuning: {seeds: [100], by: final}
metric: nodes_accuracy
methods:
  Merge, rate 0: {topology.rate: 0}
  Gossip, rate 0.018: {strategy: dfedavg, topology.rate: 0.018}
  Merge, rate 0.01: {topology.rate: 0.01}
  Gossip, rate 0.0265: {strategy: dfedavg, topology.rate: 0.0265}
  Merge, rate 0.05: {topology.rate: 0.05, grid: {local.lr: [0.03, 0.1, 0.3]}}
  Gossip, rate 0.06875: {strategy: dfedavg, topology.rate: 0.06875, grid: {local.lr: [0.03, 0.1, 0.3]}}
