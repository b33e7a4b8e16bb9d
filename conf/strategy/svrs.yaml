# SVRS: needs little communication on convex problems if the clients' data are similar to the server's (Lin et al. 2023)
_target_: fedsim.strategies.svrs.SVRS
