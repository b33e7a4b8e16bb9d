"""Problems with a known solution: quadratics, a saddle point, questions, linear models, principal components.

Use them to check methods: evaluations measure the distance of the server's model from the exact solution, which is
computed when a run is prepared. All computations are in float64. ``d`` is the number of parameters.
"""

from fedsim.problems.convex.bilinear import Bilinear
from fedsim.problems.convex.linear import LeastSquares, LinearProblem, LogisticRegression, check_size
from fedsim.problems.convex.pca import PrincipalComponents
from fedsim.problems.convex.quadratic import Quadratic
from fedsim.problems.convex.questions import Questions

__all__ = [
    "Bilinear",
    "LeastSquares",
    "LinearProblem",
    "LogisticRegression",
    "PrincipalComponents",
    "Quadratic",
    "Questions",
    "check_size",
]
