# Training by your own function step(model, batch) (groups data, model and partition)
_target_: fedsim.problems.step.StepProblem
