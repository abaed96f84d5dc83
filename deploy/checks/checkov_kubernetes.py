"""Prints checkov's report for a file of Kubernetes objects. Its own command would first load the checks of all other frameworks."""

import sys

from checkov.kubernetes.runner import Runner
from checkov.runner_filter import RunnerFilter

# CKV_K8S_21: the install defines the namespace, not the objects.
selection = RunnerFilter(framework=["kubernetes"], skip_checks=["CKV_K8S_21"])
print(Runner().run(None, files=sys.argv[1:], runner_filter=selection).get_json())
