# One member of a run with relays, so it needs no Service: docs/guides/sites.md
# The volume holds run.toml, peers/ and train.py, and belongs to user 1000.
apiVersion: batch/v1
kind: Job
metadata:
  name: torchbft-member
spec:
  backoffLimit: 20
  podReplacementPolicy: Failed  # the next pod starts only once the last one has stopped
  podFailurePolicy:  # train.py ends as in docs/guides/sites.md, "Your own script"
    rules:
      - action: Ignore  # an eviction or a drained node uses up no retry
        onPodConditions: [{type: DisruptionTarget}]
      # A node that died (1) or a full disk (4) is tried again. A restart cannot fix a wrong
      # setting (2), or a run that has halted or removed this member (3).
      - action: FailJob
        onExitCodes: {containerName: member, operator: In, values: [2, 3]}
  template:
    spec:
      restartPolicy: Never  # which podFailurePolicy requires; the Job starts a new pod
      securityContext:
        runAsUser: 1000  # no fsGroup, which would make the keys readable by the group
      containers:
        - name: member
          # The default image has no CUDA. Build this one, and push it to your registry:
          #     docker build --build-arg TORCH_BACKEND= --tag torchbft:cuda .
          image: torchbft:cuda
          workingDir: /member
          command:
            - sh
            - -c
            - |
              # Only this shell gets SIGTERM. It stops the script first, and then the node.
              trap 'kill $!; wait $!; torchbft leave --keep-seat; exit 143' TERM
              python train.py &
              wait $! || exit
              # The node still serves the final model to slower members.
              while torchbft status --alive; do sleep 5; done
          startupProbe:  # allows half an hour for loading the model
            exec:
              command: [torchbft, status, --alive]
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 90
          livenessProbe:  # allows ten minutes for saving the model after the run
            exec:
              command: [torchbft, status, --alive]
            periodSeconds: 60
            timeoutSeconds: 15
            failureThreshold: 10
          resources:
            limits: {cpu: "8", memory: 32Gi, nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: member, mountPath: /member}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: member
          persistentVolumeClaim: {claimName: torchbft-member}
        - name: shared-memory
          emptyDir: {medium: Memory}
