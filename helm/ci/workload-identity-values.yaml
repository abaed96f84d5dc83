# Backups of a single pod to Azure, with workload identity instead of a secret.
tier: embedded
serviceAccount:
  annotations: {azure.workload.identity/client-id: 00000000-0000-0000-0000-000000000000}
backup:
  to: az://backups/prod
  env: {AZURE_STORAGE_ACCOUNT_NAME: acme}
  podLabels: {azure.workload.identity/use: "true"}
