import io.grpc.*;
import io.grpc.health.v1.*;
import java.net.InetSocketAddress;
import java.util.concurrent.*;

/** Calls the target until its input ends; prints each call's server, or "failed" and the error. */
public class Client {
    public static void main(String[] arguments) throws Exception {
        ManagedChannel channel = Grpc.newChannelBuilder(arguments[0], InsecureChannelCredentials.create())
                .defaultLoadBalancingPolicy("round_robin")
                .build();
        Executors.newSingleThreadScheduledExecutor()
                .scheduleWithFixedDelay(() -> callOnce(channel), 0, 10, TimeUnit.MILLISECONDS);
        System.in.readAllBytes();
        System.exit(0);
    }

    static void callOnce(Channel channel) {
        var options = CallOptions.DEFAULT.withDeadlineAfter(20, TimeUnit.SECONDS);
        var call = channel.newCall(HealthGrpc.getCheckMethod(), options);
        call.start(new ClientCall.Listener<>() {
            @Override
            public void onClose(Status status, Metadata trailers) {
                if (status.isOk()) {
                    var server = (InetSocketAddress) call.getAttributes().get(Grpc.TRANSPORT_ATTR_REMOTE_ADDR);
                    System.out.println(server.getAddress().getHostAddress());
                } else {
                    System.out.println("failed " + status.getCode() + " " + status.getDescription());
                }
            }
        }, new Metadata());
        call.request(1);
        call.sendMessage(HealthCheckRequest.getDefaultInstance());
        call.halfClose();
    }
}
