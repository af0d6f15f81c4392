# Three members, and two copies of an application: docker compose -f deploy/compose.yaml up --build
name: coord

x-container: &container
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s

x-cluster: &cluster
  ETCD_INSECURE: "true" # every container in this network, and every user of this host, has full access
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: coord1=http://coord1:2380,coord2=http://coord2:2380,coord3=http://coord3:2380

services:
  coord1:
    <<: *container
    environment:
      <<: *cluster
      ETCD_NAME: coord1
      ETCD_ADVERTISE_CLIENT_URLS: http://coord1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://coord1:2380
    ports: ["127.0.0.1:12379:2379"]
    volumes: ["coord1:/var/lib/coord"]

  coord2:
    <<: *container
    environment:
      <<: *cluster
      ETCD_NAME: coord2
      ETCD_ADVERTISE_CLIENT_URLS: http://coord2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://coord2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["coord2:/var/lib/coord"]

  coord3:
    <<: *container
    environment:
      <<: *cluster
      ETCD_NAME: coord3
      ETCD_ADVERTISE_CLIENT_URLS: http://coord3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://coord3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["coord3:/var/lib/coord"]

  app:
    <<: *container
    entrypoint: [python, /srv/app.py]
    environment:
      COORD_ENDPOINTS: etcd://coord1:2379,coord2:2379,coord3:2379
      COORD_NAMESPACE: example/
    env_file:
      - {path: app.env, required: false} # its user, once authentication is enabled
    volumes: ["./app.py:/srv/app.py:ro"]
    healthcheck:
      disable: true # the check of the image is for members
    deploy:
      replicas: 2
    depends_on:
      coord1: {condition: service_healthy}
      coord2: {condition: service_healthy}
      coord3: {condition: service_healthy}

  # Optional: docker compose --profile console. It needs a token file and a cluster with users.
  console:
    <<: *container
    profiles: [console]
    command: [ui, --host=0.0.0.0, --token-file=/run/secrets/console-token]
    environment:
      COORD_ENDPOINTS: etcd://coord1:2379,coord2:2379,coord3:2379
      COORD_NAMESPACE: example/
    ports: ["127.0.0.1:2378:2378"]
    secrets: [console-token]
    healthcheck:
      disable: true

secrets:
  console-token:
    file: ./console-token

volumes:
  coord1:
  coord2:
  coord3:
