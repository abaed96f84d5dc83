# Continuous, encrypted backups to S3, with credentials from a secret.
backup:
  to: s3://acme-backups/prod
  continuous: true
  bytesPerSecond: 50000000
  keepWeekly: 0
  env: {AWS_REGION: eu-central-1}
  credentialsSecret: flotilla-s3
  keySecret: {name: flotilla-backup-key}
  caSecret: {name: flotilla-backup-ca}
replica: {enabled: true}
