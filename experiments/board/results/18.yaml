FedCompass:
  settings_sha256: 6bd215eb005b24b8
  seconds_by_seed: {0: 101.7, 1: 179.67, 2: 116.99, 3: 97.36, 4: 65.96}
FedAvg:
  settings_sha256: f19ccae185fd1294
  seconds_by_seed: {0: 122.32, 1: 166.21, 2: 153.1, 3: 123.71, 4: 184.43}
FedBuff:
  settings_sha256: 5f5b0d68859a1989
  seconds_by_seed: {0: 228.61, 1: .inf, 2: 474.26, 3: 589.63, 4: 190.59}
FedAsync:
  settings_sha256: 2553043b9db4c156
  seconds_by_seed: {0: 247.1, 1: .inf, 2: 479.71, 3: .inf, 4: 286.54}
