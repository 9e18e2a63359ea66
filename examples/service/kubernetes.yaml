apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  selector:
    matchLabels: { app: orders }
  template:
    metadata:
      labels: { app: orders }
    spec:
      # The preStop delay, and 30 seconds for the worker.
      terminationGracePeriodSeconds: 35
      containers:
        - name: orders
          image: orders
          # DATABASE_URL, KAFKA_BROKERS and STRIPE_WEBHOOK_SECRET.
          envFrom:
            - secretRef: { name: orders }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: metrics, containerPort: 9000 }
          # Allows five minutes for migrations.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /livez, port: http }
          # Not /readyz: that fails on every pod when a consumer is unhealthy. Alert on it instead.
          readinessProbe:
            httpGet: { path: /servingz, port: http }
            periodSeconds: 2
          # Requests keep arriving until every proxy has removed the pod.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
---
apiVersion: v1
kind: Service
metadata:
  name: orders
spec:
  selector: { app: orders }
  ports:
    - { name: http, port: 80, targetPort: http }
