# A local model, and an endpoint with a key.
tier: cluster
config:
  models:
    allowed: [Xenova/all-MiniLM-L6-v2]
    endpoints:
      openai-small:
        url: https://api.openai.com/v1
        model: text-embedding-3-small
        api_key_file: /etc/flotilla-secrets/openai
        dims: 512
security: {nodeSecret: model-keys, routerSecret: model-keys}
networkPolicy: {enabled: true}
