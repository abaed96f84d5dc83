# PostgreSQL with a table of products, and a Flotilla server that follows it. Requires Docker Compose 2.23.1 or later.
#
#   docker compose -f deploy/compose.postgres.yaml up --build
#   docker compose -f deploy/compose.postgres.yaml exec postgres psql -U postgres shop -c "UPDATE products SET price = 79 WHERE id = 1"
#   docker compose -f deploy/compose.postgres.yaml cp flotilla:/var/lib/flotilla/keys/admin.key .
#   export FLOTILLA_API_KEY=$(cat admin.key)
#   flotilla search --collection products --text waterproof
#   flotilla sync status
name: flotilla-postgres

x-flotilla: &flotilla
  image: flotilla:0.2.0
  build: {context: .., dockerfile: deploy/Dockerfile}
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The command and the server both connect to PostgreSQL.
  environment: {PGPASSWORD: &password "${POSTGRES_PASSWORD:-example}"}

services:
  postgres:
    # The version that the tests of the sync use: the latest one in conda-forge.
    image: pgvector/pgvector:0.8.1-pg18
    restart: unless-stopped
    # The limit protects the disk while the sync is stopped.
    command: [postgres, -c, wal_level=logical, -c, max_slot_wal_keep_size=2GB]
    environment: {POSTGRES_DB: shop, POSTGRES_PASSWORD: *password}
    configs: [{source: products, target: /docker-entrypoint-initdb.d/products.sql}]
    # The image opens the TCP port only after it has created the table.
    healthcheck: {test: [CMD, pg_isready, --host=127.0.0.1, --username=postgres], interval: 2s, retries: 30}
    volumes: ["postgres:/var/lib/postgresql"]
    networks: [inside]
  flotilla:
    <<: *flotilla
    restart: unless-stopped
    stop_grace_period: 60s
    command: [up, --data=/var/lib/flotilla/data, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind]
    volumes: ["flotilla:/var/lib/flotilla"]
    # The API has no TLS here, so only this machine can reach it.
    ports: ["127.0.0.1:15002:15002"]
    networks: [inside, outside]
  # Stores the sync in the server, and exits.
  sync:
    <<: *flotilla
    restart: on-failure
    command: [sync, "postgres://postgres@postgres:5432/shop", --table=products, "--field=description:text", --store, "--to=http://flotilla:15002", --api-key-file=/var/lib/flotilla/keys/admin.key]
    volumes: ["flotilla:/var/lib/flotilla:ro"]
    depends_on:
      postgres: {condition: service_healthy}
      flotilla: {condition: service_started}
    networks: [inside]

configs:
  products:
    content: |
      CREATE EXTENSION vector;
      CREATE TABLE products (id bigint PRIMARY KEY, name text NOT NULL, description text, price numeric(8, 2), embedding vector(3));
      INSERT INTO products VALUES
        (1, 'Hiking boots', 'Waterproof leather boots for rough trails', 129, '[0.9, 0.1, 0]'),
        (2, 'Running shoes', 'Light shoes for roads and tracks', 89, '[0.8, 0, 0.2]'),
        (3, 'Rain jacket', 'A waterproof jacket with a hood', 99, '[0.1, 0.9, 0.1]');

networks:
  inside: {internal: true}
  outside: {}

volumes:
  postgres: {}
  flotilla: {}
