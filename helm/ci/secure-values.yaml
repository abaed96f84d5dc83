# Credentials and TLS for the API, and certificates and a shared key between the members.
tier: cluster
replica: {enabled: true}
security: {nodeSecret: flotilla-members, routerSecret: flotilla-front}
monitoring:
  serviceMonitor: {enabled: true, tokenSecret: {name: flotilla-metrics}}
config:
  security:
    api_keys_file: /etc/flotilla-secrets/keys.json
    jwt: {es_public_key_file: /etc/flotilla-secrets/jwt.pem, audience: flotilla}
    oidc:
      company:
        issuer: https://login.example.com/realms/acme
        client_id: flotilla-console
        rules:
          - {when: {realm_access.roles: support}, grants: [read], row_filter: customer = $token.org}
    cluster_key_file: /etc/flotilla-secrets/cluster-key
    tls: {cert_file: /etc/flotilla-secrets/tls.crt, key_file: /etc/flotilla-secrets/tls.key}
    peer_tls:
      cert_file: /etc/flotilla-secrets/peer.crt
      key_file: /etc/flotilla-secrets/peer.key
      ca_file: /etc/flotilla-secrets/peer-ca.crt
