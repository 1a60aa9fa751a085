"""The equivalent of `python -W error -m unanimity` for forked processes, which take no options."""

import runpy
import warnings

warnings.simplefilter("error")
runpy.run_module("unanimity", run_name="__main__")
