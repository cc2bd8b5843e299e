"""The container ``setup`` beside each node of the Helm chart; see docs/decisions/047-helm-chart.md."""
