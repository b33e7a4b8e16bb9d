# Flower: runs an unchanged Flower app on simulated devices: fedsim run strategy=flower app=DIR
_target_: fedsim.flower.simulated.FlowerApp
run_config: {}  # changes its [tool.flwr.app.config]: strategy.run_config.NAME=VALUE, or strategy.run_config=FILE.toml
