# Settings and metrics for MLflow during the run: pip install '.[mlflow]'
_target_: fedsim.runs.services.MlFlow
