FedCompass:
  settings_sha256: 57e7e783ea8dbfbc
  seconds_by_seed: {0: 125.19, 1: 126.12, 2: 108.86, 3: 141.46, 4: 88.4}
FedAvg:
  settings_sha256: 81a7773d4093b814
  seconds_by_seed: {0: 163.3, 1: 199.8, 2: 113.81, 3: 203.61, 4: 140.38}
FedBuff:
  settings_sha256: ccc91614080fba56
  seconds_by_seed: {0: 159.88, 1: 409.27, 2: 152.55, 3: 333.3, 4: 150.76}
FedAsync:
  settings_sha256: 081a21861edf6f46
  seconds_by_seed: {0: 123.69, 1: 491.91, 2: 215.09, 3: 461.6, 4: 152.64}
