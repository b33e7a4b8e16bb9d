participants:
  settings_sha256: acd12d88c51f59a2
  rounds: [0, 20, 40, 60, 80]
  accuracy_by_seed:
    0: [10.13, 32.23, 38.19, 41.75, 42.63]
all:
  settings_sha256: 3f705a42507f27ef
  rounds: [0, 20, 40, 60, 80]
  accuracy_by_seed:
    0: [10.13, 21.93, 28.84, 30.5, 32.21]
