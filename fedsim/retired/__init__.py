"""Classes and functions of the first release that have no direct successor. :mod:`fedsim.legacy` leads to them."""
