import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.retry.RetryForever;
import org.apache.curator.x.discovery.ServiceDiscoveryBuilder;
import org.apache.curator.x.discovery.ServiceInstance;

/** Registers instances with Curator until stdin ends. Arguments: SERVER SERVICE PORT ID=ADDRESS... */
public class Announcer {
    public static void main(String[] args) throws Exception {
        try (var client = CuratorFrameworkFactory.newClient(args[0], new RetryForever(100))) {
            client.start();
            var discovery = ServiceDiscoveryBuilder.builder(Void.class).client(client).basePath("/services").build();
            discovery.start();
            for (int i = 3; i < args.length; i++) {
                var pair = args[i].split("=");
                var instance = ServiceInstance.<Void>builder().name(args[1]).port(Integer.parseInt(args[2]));
                discovery.registerService(instance.id(pair[0]).address(pair[1]).build());
            }
            System.out.println("registered");
            System.in.readAllBytes();
        }
    }
}
