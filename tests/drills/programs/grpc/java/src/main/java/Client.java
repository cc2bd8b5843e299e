import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.TlsChannelCredentials;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import io.grpc.xds.XdsChannelCredentials;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** A gRPC client for harness.cluster.grpc_clients, which describes its input and output. */
public class Client {
  private static final StringValue EMPTY = StringValue.getDefaultInstance();
  private static final MethodDescriptor<StringValue, StringValue> WHO =
      MethodDescriptor.newBuilder(ProtoUtils.marshaller(EMPTY), ProtoUtils.marshaller(EMPTY))
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("example.Web/Who")
          .build();
  private static final ChannelCredentials CREDENTIALS =
      System.getenv("DISCOVERY_MESH_DIR") == null
          ? InsecureChannelCredentials.create()
          : XdsChannelCredentials.create(TlsChannelCredentials.create());
  private static final Map<String, Channel> channels = new HashMap<>();

  private static String call(String word) {
    String target = word.replaceFirst("^wait:", "");
    Channel channel = channels.computeIfAbsent(target, name -> Grpc.newChannelBuilder(name, CREDENTIALS).build());
    try {
      CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(30, TimeUnit.SECONDS);
      options = word.equals(target) ? options : options.withWaitForReady();
      return ClientCalls.blockingUnaryCall(channel, WHO, options, EMPTY).getValue();
    } catch (StatusRuntimeException error) {
      System.err.println(target + " " + error.getMessage() + " " + error.getCause());
      return String.valueOf(error.getStatus().getCode().value());
    }
  }

  public static void main(String[] arguments) {
    new BufferedReader(new InputStreamReader(System.in))
        .lines()
        .forEach(line -> System.out.println(String.join(" ", Arrays.stream(line.split(" ")).map(Client::call).toList())));
  }
}
