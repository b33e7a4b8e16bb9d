# Byzantine updates as far from the honest ones as these are from each other (Shejwalkar and Houmansadr 2021)
_target_: fedsim.communication.attacks.MinMax
